"""The statuses with which OPC UA says that a value is not current.

They are its bad statuses, and the two uncertain ones with which a server repeats the last value of a lost source.
"""

from __future__ import annotations

from typing import Final

# These are all bad statuses of OPC UA 1.05, without their prefix. A program's own `BadPassword` is not among them.
_BAD: Final = """
    AggregateConfigurationRejected AggregateInvalidInputs AggregateListMismatch AggregateNotSupported AlreadyExists
    ApplicationSignatureInvalid ArgumentsMissing AttributeIdInvalid BoundNotFound BoundNotSupported
    BrowseDirectionInvalid BrowseNameDuplicated BrowseNameInvalid CertificateChainIncomplete
    CertificateHostNameInvalid CertificateInvalid CertificateIssuerRevocationUnknown CertificateIssuerRevoked
    CertificateIssuerTimeInvalid CertificateIssuerUseNotAllowed CertificatePolicyCheckFailed
    CertificateRevocationUnknown CertificateRevoked CertificateTimeInvalid CertificateUntrusted
    CertificateUriInvalid CertificateUseNotAllowed CommunicationError ConditionAlreadyDisabled
    ConditionAlreadyEnabled ConditionAlreadyShelved ConditionBranchAlreadyAcked ConditionBranchAlreadyConfirmed
    ConditionDisabled ConditionNotShelved ConfigurationError ConnectionClosed ConnectionRejected
    ContentFilterInvalid ContinuationPointInvalid DataEncodingInvalid DataEncodingUnsupported DataLost
    DataSetIdInvalid DataTypeIdUnknown DataUnavailable DeadbandFilterInvalid DecodingError DependentValueChanged
    DeviceFailure DialogNotActive DialogResponseInvalid Disconnect DiscoveryUrlMissing DominantValueChanged
    DuplicateReferenceNotAllowed EditedOutOfRange EditedOutOfRangeDominantValueChanged
    EditedOutOfRangeDominantValueChangedDependentValueChanged EncodingError EncodingLimitsExceeded EndOfStream
    EntryExists EventFilterInvalid EventIdUnknown EventNotAcknowledgeable ExpectedStreamToBlock FilterElementInvalid
    FilterLiteralInvalid FilterNotAllowed FilterOperandCountMismatch FilterOperandInvalid FilterOperatorInvalid
    FilterOperatorUnsupported HistoryOperationInvalid HistoryOperationUnsupported IdentityChangeNotSupported
    IdentityTokenInvalid IdentityTokenRejected IndexRangeDataMismatch IndexRangeInvalid IndexRangeNoData
    InitialValueOutOfRange InsufficientClientProfile InternalError InvalidArgument InvalidSelfReference InvalidState
    InvalidTimestamp InvalidTimestampArgument LicenseExpired LicenseLimitsExceeded LicenseNotAvailable
    LocaleNotSupported Locked MaxAgeInvalid MaxConnectionsReached MessageNotAvailable MethodInvalid
    MonitoredItemFilterInvalid MonitoredItemFilterUnsupported MonitoredItemIdInvalid MonitoringModeInvalid
    NoCommunication NoContinuationPoints NoData NoDataAvailable NoDeleteRights NoEntryExists NoMatch NoSubscription
    NoValidCertificates NoValue NodeAttributesInvalid NodeClassInvalid NodeIdExists NodeIdInvalid NodeIdRejected
    NodeIdUnknown NodeNotInView NonceInvalid NotConnected NotExecutable NotFound NotImplemented NotReadable
    NotSupported NotTypeDefinition NotWritable NothingToDo NumericOverflow ObjectDeleted OperationAbandoned
    OutOfMemory OutOfRange OutOfRangeDominantValueChanged OutOfRangeDominantValueChangedDependentValueChanged
    OutOfService ParentNodeIdInvalid ProtocolVersionUnsupported QueryTooComplex ReferenceLocalOnly
    ReferenceNotAllowed ReferenceTypeIdInvalid RefreshInProgress RequestCancelledByClient RequestCancelledByRequest
    RequestHeaderInvalid RequestInterrupted RequestNotAllowed RequestNotComplete RequestTimeout RequestTooLarge
    RequestTypeInvalid RequiresLock ResourceUnavailable ResponseTooLarge SecureChannelClosed SecureChannelIdInvalid
    SecureChannelTokenUnknown SecurityChecksFailed SecurityModeInsufficient SecurityModeRejected
    SecurityPolicyRejected SemaphoreFileMissing SensorFailure SequenceNumberInvalid SequenceNumberUnknown
    ServerHalted ServerIndexInvalid ServerNameMissing ServerNotConnected ServerTooBusy ServerUriInvalid
    ServiceUnsupported SessionClosed SessionIdInvalid SessionNotActivated ShelvingTimeOutOfRange Shutdown
    SourceNodeIdInvalid StateNotActive StructureMissing SubscriptionIdInvalid SyntaxError TargetNodeIdInvalid
    TcpEndpointUrlInvalid TcpInternalError TcpMessageTooLarge TcpMessageTypeInvalid TcpNotEnoughResources
    TcpSecureChannelUnknown TcpServerTooBusy TicketInvalid TicketRequired Timeout TimestampNotSupported
    TimestampsToReturnInvalid TooManyArguments TooManyMatches TooManyMonitoredItems TooManyOperations
    TooManyPublishRequests TooManySessions TooManySubscriptions TransactionFailed TransactionPending
    TypeDefinitionInvalid TypeMismatch UnexpectedError UnknownResponse UserAccessDenied UserSignatureInvalid
    ViewIdUnknown ViewParameterMismatch ViewTimestampInvalid ViewVersionInvalid WaitingForInitialData
    WaitingForResponse WouldBlock WriteNotSupported
"""
NAMES: Final = frozenset(f"Bad{each}" for each in _BAD.split()) | {
    "UncertainLastUsableValue",
    "UncertainNoCommunicationLastUsableValue",
}
"""The names without underscores. The specification writes `Bad_Timeout`, and most libraries `BadTimeout`."""

_LAST_USABLE: Final = (0x408F, 0x4090)


def is_code(code: int) -> bool:
    """Whether 32 bits are one of these statuses, and not an error of Windows or Ignition with the same first bit."""
    status, info = divmod(code, 1 << 16)
    # The lowest ten bits may be set only if the two above them say that they describe a value.
    is_well_formed = not info & 0x3FF or info & 0xC00 == 0x400
    return is_well_formed and (0x8000 <= status < 0x8200 or status in _LAST_USABLE)
